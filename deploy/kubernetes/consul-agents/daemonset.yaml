apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: quorate-agent
spec:
  # Two agents cannot share a machine's ports and data directory, so the old pod must stop first.
  updateStrategy:
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  minReadySeconds: 10
  template:
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      # Add tolerations if applications on tainted machines need an agent.
      nodeSelector: {kubernetes.io/os: linux}
      securityContext:
        runAsNonRoot: true
        runAsUser: 2181
        runAsGroup: 2181
        fsGroup: 2181
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # The kubelet creates a host path for root, and does not apply fsGroup to it.
        - name: chown-data
          image: quorate
          command: [chown, "2181:2181", /var/lib/quorate]
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
      containers:
        - name: agent
          image: quorate
          args:
            - agent
            # The servers tell the agent about any further members.
            - --join=quorate-0.quorate-nodes.quorate.svc
            - --join=quorate-1.quorate-nodes.quorate.svc
            - --join=quorate-2.quorate-nodes.quorate.svc
            # A replaced pod has a new name and address, with which the servers would take it for another agent.
            - --node=$(NODE_NAME)
            - --advertise=$(HOST_IP)
            - --client=0.0.0.0  # With IPv6, use [::].
            - --data-dir=/var/lib/quorate/data
            - --config-dir=/etc/consul.d
            - --config-file=/etc/quorate/agent/tokens.hcl
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
          # With hostNetwork instead of host ports, no NetworkPolicy could protect or identify the agents.
          ports:
            - {name: http, containerPort: 8500, hostPort: 8500, protocol: TCP}
            - {name: dns-tcp, containerPort: 8600, hostPort: 8600, protocol: TCP}
            - {name: dns-udp, containerPort: 8600, hostPort: 8600, protocol: UDP}
          # This path needs no token and no server, so an outage of the servers restarts no agent.
          livenessProbe:
            httpGet: {port: http, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A rollout stops at the first agent that reaches no server. The host ports of an unready pod stay open.
          readinessProbe:
            httpGet: {port: http, path: /v1/status/leader}
            periodSeconds: 10
            timeoutSeconds: 5
          # There is no CPU limit, because throttling delays restarts and heartbeats.
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: config, mountPath: /etc/consul.d, readOnly: true}
            - {name: credentials, mountPath: /etc/quorate/agent, readOnly: true}
      volumes:
        # The node ID, and the services that applications have registered, must outlive the pod.
        - name: data
          hostPath: {path: /var/lib/quorate-agent, type: DirectoryOrCreate}
        - name: config
          configMap: {name: quorate-agent}
        - name: credentials
          secret:
            secretName: quorate-agent
            defaultMode: 288  # 0440
