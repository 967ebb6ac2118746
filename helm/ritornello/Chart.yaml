apiVersion: v2
name: ritornello
description: A Raft-replicated store of sessions, with durable functions on top
type: application
version: 0.12.0
appVersion: 0.12.0
kubeVersion: ">=1.25.0-0"
keywords: [durable, queue, raft, scheduler, session]
