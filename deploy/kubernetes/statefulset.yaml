apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  # Changing this number does not change the membership. See "Scale" in docs/operations/kubernetes.md.
  replicas: 3
  serviceName: quorate-nodes
  # No node is ready without its peers, so starting the pods in order would wait forever. Updates still replace one pod
  # at a time.
  podManagementPolicy: Parallel
  template:
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 2181
        runAsGroup: 2181
        fsGroup: 2181
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: quorate
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: quorate
      containers:
        - name: quorate
          image: quorate
          args: [node]
          envFrom:
            - configMapRef: {name: quorate-settings}
            # For variables that do not belong in a ConfigMap, such as AWS_SECRET_ACCESS_KEY.
            - secretRef: {name: quorate-secrets, optional: true}
          # $(NAME) refers only to earlier entries, so a patch must keep this order.
          env:
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_INDEX
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: QUORATE_NODE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: QUORATE_MEMBERS
              value: >-
                0=quorate-0.quorate-nodes.$(POD_NAMESPACE).svc:3181,
                1=quorate-1.quorate-nodes.$(POD_NAMESPACE).svc:3181,
                2=quorate-2.quorate-nodes.$(POD_NAMESPACE).svc:3181
            # The volume's root belongs to root and may contain lost+found.
            - {name: QUORATE_DATA, value: /var/lib/quorate/data}
            - {name: QUORATE_TLS_CERT, value: /etc/quorate/tls/node-$(POD_INDEX).pem}
            - {name: QUORATE_TLS_KEY, value: /etc/quorate/tls/node-$(POD_INDEX).key}
            - {name: QUORATE_TLS_CA, value: /etc/quorate/tls/ca.pem}
            - {name: QUORATE_TLS_CLIENT_CA, value: /etc/quorate/tls/ca.pem}
            - {name: QUORATE_TLS_CRL, value: /etc/quorate/tls/crl.pem}
            # Health checks and objects must not reach the cluster through its Service. See docs/operations/outbound.md.
            - {name: SERVICE_HOST, value: quorate.$(POD_NAMESPACE).svc}
            - name: QUORATE_OUTBOUND_DENY
              value: $(SERVICE_HOST):2181,$(SERVICE_HOST):2379,$(SERVICE_HOST):8000,$(SERVICE_HOST):8500
            # Credentials for `kubectl exec POD -- quorate status`. A node's certificate cannot change the membership.
            - {name: QUORATE_CA, value: $(QUORATE_TLS_CA)}
            - {name: QUORATE_CERT, value: $(QUORATE_TLS_CERT)}
            - {name: QUORATE_KEY, value: $(QUORATE_TLS_KEY)}
          ports:
            - {name: zookeeper, containerPort: 2181}
            - {name: etcd, containerPort: 2379}
            - {name: peer, containerPort: 3181}
            - {name: admin, containerPort: 4181}
          # The admin listener answers these paths without a client certificate, which the kubelet does not have.
          startupProbe:
            httpGet: {scheme: HTTPS, port: admin, path: /livez}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300  # Loading a large snapshot takes minutes.
          livenessProbe:
            httpGet: {scheme: HTTPS, port: admin, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {scheme: HTTPS, port: admin, path: /readyz}
            # A replaced pod has a new IP address, and CoreDNS may cache the old one for 30 seconds. Every peer must
            # have found the new address before the next pod stops. Evictions would ignore minReadySeconds, and so
            # would Parallel rollouts in older releases (kubernetes/kubernetes#119234).
            initialDelaySeconds: 35
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3  # An election does not remove the pod from the Service.
          lifecycle:
            # Keep serving until the Service has stopped routing here. On SIGTERM, the node transfers its leadership.
            preStop:
              sleep: {seconds: 5}
          # There is no CPU limit, because throttling delays heartbeats and causes elections.
          resources:
            requests: {cpu: "1", memory: 4Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            # Do not use subPath here: such a mount never receives renewed certificates.
            - {name: tls, mountPath: /etc/quorate/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tls
          secret:
            secretName: quorate-tls
            # 0440. The files belong to root and to fsGroup, and a node refuses a key with the default mode of 0644.
            defaultMode: 288
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
