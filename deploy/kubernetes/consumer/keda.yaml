# Scales consumers by lag with KEDA, which queries Prometheus directly. Use either this file or hpa.yaml.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: billing
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: billing}
  pollingInterval: 15
  minReplicaCount: 1
  # Set this to the partition count.
  maxReplicaCount: 12
  # Keep the current size if Prometheus is unavailable. KEDA before 2.17 lacks `behavior` and scales to `replicas` instead.
  fallback: {failureThreshold: 4, replicas: 4, behavior: currentReplicas}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleDown:
          stabilizationWindowSeconds: 600
          policies: [{type: Pods, value: 1, periodSeconds: 120}]
  triggers:
    - type: prometheus
      # One consumer per 30 s of lag.
      metricType: AverageValue
      metadata:
        serverAddress: http://prometheus.monitoring.svc:9090
        query: max(timberline_group_lag_seconds{group="billing"})
        threshold: "30"
        # Do not treat an empty result as zero lag.
        ignoreNullValues: "false"
