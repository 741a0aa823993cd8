apiVersion: v2
name: haypile
description: A cluster of haypile, a Redis-compatible store that keeps its data on disk
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
