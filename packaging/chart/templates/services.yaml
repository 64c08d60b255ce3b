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
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  # Preserves client addresses for IP rules and connection limits.
  externalTrafficPolicy: Local
  {{- end }}
  selector: {{- include "fleetline.chosen" . | nindent 4 }}
  ports:
    - { name: mqtt, port: {{ .Values.service.ports.mqtt }}, targetPort: mqtt }
    - { name: https, port: {{ .Values.service.ports.https }}, targetPort: https }
    - { name: amqp, port: {{ .Values.service.ports.amqp }}, targetPort: amqp }
    {{- with .Values.service.ports.kafka }}
    - { name: kafka, port: {{ . }}, targetPort: kafka }
    {{- end }}
    {{- with .Values.service.ports.mqttQuic }}
    - { name: mqtt-quic, port: {{ . }}, targetPort: {{ include "fleetline.port" (list $ "mqtt_listen" 8883) }}, protocol: UDP }
    {{- end }}
    {{- with .Values.service.ports.clients }}
    - { name: clients, port: {{ . }}, targetPort: clients, protocol: UDP }
    {{- end }}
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
