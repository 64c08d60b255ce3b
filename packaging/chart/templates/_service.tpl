{{- /* The spec of the clients' service, before serviceSpec is merged into it. */}}
{{- define "fleetline.serviceDefaults" -}}
{{- $type := (.Values.serviceSpec).type | default .Values.service.type -}}
{{- $ports := .Values.service.ports -}}
type: {{ $type }}
{{- if ne $type "ClusterIP" }}
# Preserves client addresses for IP rules and connection limits.
externalTrafficPolicy: Local
{{- end }}
selector: {{- include "fleetline.chosen" . | nindent 2 }}
ports:
  {{- range $name := list "mqtt" "https" "amqp" "kafka" }}
  {{- with get $ports $name }}
  - { name: {{ $name }}, port: {{ . }}, targetPort: {{ $name }} }
  {{- end }}
  {{- end }}
  {{- with $ports.mqttQuic }}
  - { name: mqtt-quic, port: {{ . }}, targetPort: {{ include "fleetline.port" (list $ "mqtt_listen" 8883) }}, protocol: UDP }
  {{- end }}
  {{- with $ports.clients }}
  - { name: clients, port: {{ . }}, targetPort: clients, protocol: UDP }
  {{- end }}
{{- end }}
