apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: quorate
resources: [../../base]
labels:
  - pairs: { app.kubernetes.io/instance: ap-south }
    includeTemplates: true
images:
  - { name: quorate, newName: registry.example/quorate, newTag: 0.3.0 }
secretGenerator:
  # Created by deploy/certificates.sh; never commit them. A renewal renames the Secret and restarts the
  # daemon.
  - name: quorate
    files:
      - ca.crt=secrets/ca.crt
      - tls.crt=secrets/region.crt
      - tls.key=secrets/region.key
      - admin-token=secrets/admin-token
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: { name: quorate }
      spec:
        template:
          spec:
            containers:
              - name: quorate
                env: [{ name: QUORATE_REGION, value: ap-south }]
  - patch: |
      apiVersion: v1
      kind: Service
      metadata:
        name: quorate-peer
        annotations: { external-dns.alpha.kubernetes.io/hostname: quorate.ap-south.example }
