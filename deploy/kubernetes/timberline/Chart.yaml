apiVersion: v2
name: timberline
description: A cluster of Timberline brokers, one rack for each zone.
type: application
version: 0.1.1
appVersion: "0.1.0"
# The zone comes from a label that Kubernetes copies from the node to the pod: KEP-4742, on by default from 1.35.
# On older versions, set rack.anyVersion, label the pods yourself and name that label in rack.label.
kubeVersion: ">=1.31.0-0"
