# A standby that leases for the replicas while the member's node is dead. See ../README.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: quorate
resources: [standby.yaml, network.yaml]
patches:
  # It has the member's network rules and disruption budget, so no drain evicts both.
  - target: { kind: NetworkPolicy, name: quorate|quorate-peer }
    patch: '[{ "op": "add", "path": "/spec/podSelector/matchExpressions/0/values/-", "value": "standby" }]'
  - target: { kind: PodDisruptionBudget, name: quorate }
    patch: '[{ "op": "add", "path": "/spec/selector/matchExpressions/0/values/-", "value": "standby" }]'
  # A standby cannot help if Redis dies with the member.
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: { name: quorate }
      spec:
        template:
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector:
                        matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: redis }
