apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: example}
spec:
  storageClassName: rds-ext4
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: example}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: example
      image: busybox:1.37
      # Each start adds a line. The pod is ready once that line is on the volume.
      command:
        - sh
        - -ec
        - |
          date '+started at %F %T' >>/data/starts
          sync /data/starts
          cat /data/starts
          touch /dev/shm/written
          exec sleep infinity
      startupProbe:
        exec: {command: [test, -e, /dev/shm/written]}
        periodSeconds: 2
        timeoutSeconds: 10
        failureThreshold: 60
      volumeMounts: [{name: data, mountPath: /data}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: example}}
