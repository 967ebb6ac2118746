apiVersion: v2
name: ritornello
description: A Raft-replicated store of sessions, with durable functions on top
type: application
version: 0.13.0-dev.1
appVersion: 0.13.0-dev.1
kubeVersion: ">=1.25.0-0"
keywords: [durable, queue, raft, scheduler, session]
