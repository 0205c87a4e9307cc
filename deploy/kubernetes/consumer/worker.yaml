# The Deployment that hpa.yaml or keda.yaml scales. Supply an image of timberline-worker's `billing` example, built with the `s3` feature.
# It has no `replicas`, which the autoscaler sets, and no volume that outlives a pod: a partition's state comes from its snapshot.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: billing}
  template:
    metadata:
      labels: {app.kubernetes.io/name: billing}
    spec:
      # Allow time for a final checkpoint after SIGTERM. If the pod is killed first, another pod repeats the work.
      terminationGracePeriodSeconds: 60
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532}
      containers:
        - name: billing
          image: registry.example/billing:1
          env:
            - {name: TIMBERLINE_BOOTSTRAP, value: "log-timberline:7071"}
            - {name: WORKER_DIRECTORY, value: /state}
            - {name: WORKER_SNAPSHOTS, value: "s3://snapshots/billing"}
            - {name: WORKER_METRICS, value: "0.0.0.0:9464"}
          envFrom:
            # AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, and AWS_ENDPOINT for another store than Amazon's.
            - secretRef: {name: billing-s3}
          ports:
            - {name: metrics, containerPort: 9464}
          readinessProbe:
            httpGet: {path: /metrics, port: metrics}
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: state, mountPath: /state}
      volumes:
        - name: state
          emptyDir: {}
