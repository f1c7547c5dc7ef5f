# Members must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-members
  labels: {{- include "garbagetruck.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "garbagetruck.labels" . | nindent 4 }}
  ports:
    - { name: http, port: 7201 }
    - { name: raft, port: 7301 }
    - { name: peer, port: 7501 }
---
# Clients reach only ready members.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "garbagetruck.labels" . | nindent 4 }}
spec:
  selector: {{- include "garbagetruck.labels" . | nindent 4 }}
  ports:
    - { name: api, port: 7601 }
    - { name: console, port: 7201 }
