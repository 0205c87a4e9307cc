# Scales consumers by lag with a HorizontalPodAutoscaler. Requires prometheus-adapter.yaml.
# Set maxReplicas to the partition count, because additional consumers would be idle.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: billing
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: billing}
  minReplicas: 1
  maxReplicas: 12
  metrics:
    - type: External
      external:
        metric:
          name: timberline_group_lag_seconds
          selector: {matchLabels: {group: billing}}
        # One consumer per 30 s of lag.
        target: {type: AverageValue, averageValue: "30"}
  behavior:
    scaleUp:
      policies: [{type: Percent, value: 100, periodSeconds: 30}]
    # Scale down slowly, because each change causes a rebalance.
    scaleDown:
      stabilizationWindowSeconds: 600
      policies: [{type: Pods, value: 1, periodSeconds: 120}]
