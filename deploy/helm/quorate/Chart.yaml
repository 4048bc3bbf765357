apiVersion: v2
name: quorate
description: A database that speaks the Redis protocol and never loses an acknowledged write
type: application
version: 0.3.0
appVersion: "0.3.0"
kubeVersion: ">=1.25.0-0"
