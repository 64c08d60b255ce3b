{{- $name := include "fleetline.name" . -}}
# Devices, services and browsers.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- $spec := include "fleetline.serviceDefaults" . | fromYaml }}
{{- include "fleetline.merge" (list $spec (.Values.serviceSpec | default dict)) }}
spec: {{- toYaml $spec | nindent 2 }}
---
# Nodes among themselves: they find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "fleetline.chosen" . | nindent 4 }}
  ports:
    - { name: clients, port: 4433, protocol: UDP }
    - { name: peers, port: 4434 }
