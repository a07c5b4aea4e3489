apiVersion: v2
name: quorate
description: A multi-Raft key-value database that speaks TiKV's protocol
version: 0.1.8
appVersion: 0.1.8
kubeVersion: ">=1.27.0-0"
