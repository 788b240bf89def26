# Mounts the volume of a stopped node, for `quorate recover` and `quorate snapshot restore`. It is not part of the
# kustomization: see "Recover from lost volumes" in docs/operations/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: quorate-maintenance
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 2181
    runAsGroup: 2181
    fsGroup: 2181
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: quorate
      image: registry.example.com/quorate:1  # the image in kustomization.yaml
      command: [sleep, infinity]
      envFrom:
        - secretRef: {name: quorate-secrets, optional: true}
      # Both commands load all data into memory.
      resources:
        requests: {cpu: "1", memory: 4Gi}
        limits: {memory: 4Gi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/quorate}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-quorate-0}
    - name: tmp
      emptyDir: {}
