apiVersion: v2
name: pohmelfs
description: Shared volumes from POHMELFS, and optionally its servers
version: 0.8.0
appVersion: 0.8.0
# Older kubelets send the path of the socket as the host of a request, which is not valid HTTP/2.
kubeVersion: ">=1.27.0-0"
