apiVersion: v2
name: timberline
description: A cluster of Timberline brokers, one rack for each zone.
type: application
version: 0.4.0
appVersion: "0.1.6"
kubeVersion: ">=1.30.0-0"
