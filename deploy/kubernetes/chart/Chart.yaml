apiVersion: v2
name: quorate
description: One region of Quorate, which enforces one API quota across regions
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.27.0-0"
