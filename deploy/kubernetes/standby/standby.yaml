# The member's pod and services without the callers' ports. ../base/quorate.yaml explains their settings.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate-standby
  labels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: standby }
spec:
  serviceName: quorate-standby-admin
  replicas: 1
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: standby }
  template:
    metadata:
      labels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: standby }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8083"
    spec:
      serviceAccountName: quorate
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: &member
                matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: daemon }
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: { topologyKey: topology.kubernetes.io/zone, labelSelector: *member }
      terminationGracePeriodSeconds: 40
      containers:
        - name: quorate
          image: quorate
          imagePullPolicy: IfNotPresent
          args: [serve]
          env:
            - { name: QUORATE_CONFIG, value: /etc/quorate/region.yaml }
            - { name: QUORATE_ADMIN_TOKEN_FILE, value: /run/quorate/admin-token }
            - { name: QUORATE_ROLE, value: standby }
            - name: QUORATE_REGION
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['app.kubernetes.io/instance']" } }
          ports:
            - { name: peer, containerPort: 8082 }
            - { name: admin, containerPort: 8083 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 500m, memory: 768Mi }
            limits: { memory: 1536Mi }
          startupProbe:
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          volumeMounts:
            - { name: config, mountPath: /etc/quorate, readOnly: true }
            - { name: secrets, mountPath: /run/quorate, readOnly: true }
            - { name: data, mountPath: /var/lib/quorate }
      volumes:
        - name: config
          configMap: { name: quorate }
        - name: secrets
          secret: { secretName: quorate-standby, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 2Gi } }
---
apiVersion: v1
kind: Service
metadata:
  name: quorate-standby-peer
  labels: { app.kubernetes.io/name: quorate }
spec:
  type: LoadBalancer
  selector: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: standby }
  publishNotReadyAddresses: true
  ports:
    - { name: peer, port: 8082, targetPort: peer }
---
apiVersion: v1
kind: Service
metadata:
  name: quorate-standby-admin
  labels: { app.kubernetes.io/name: quorate }
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: standby }
  publishNotReadyAddresses: true
  ports:
    - { name: admin, port: 8083, targetPort: admin }
