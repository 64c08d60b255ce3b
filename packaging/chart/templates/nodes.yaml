{{- $name := include "fleetline.name" . -}}
{{- $hub := .Values.hub | default dict -}}
{{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" (include "fleetline.port" (list . "ops_listen" 4480)) -}}
{{- if or $hub.file $hub.files -}}
{{- $_ := set $annotations "checksum/hub" (list $hub.file $hub.files | toJson | sha256sum) -}}
{{- end -}}
# Kubernetes refuses changes to serviceName, podManagementPolicy, selector and volumeClaimTemplates.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.labels" . | nindent 4 }}
  annotations:
    # The size of the cluster, which `replicas` doesn't show while the nodes are stopped.
    fleetline/nodes: {{ include "fleetline.size" . | quote }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ if include "fleetline.isStopped" . }}0{{ else }}{{ int .Values.nodes }}{{ end }}
  # A new cluster needs all seeds at once. Updates still restart one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int (dig "minReadySeconds" 10 .Values.AsMap) }}
  selector:
    matchLabels: {{- include "fleetline.chosen" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "fleetline.labels" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations: {{- mergeOverwrite $annotations (.Values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec: {{- include "fleetline.nodePod" . | nindent 6 }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: {{- include "fleetline.claim" . | nindent 8 }}
---
# Draining Kubernetes nodes evicts one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "fleetline.chosen" . | nindent 6 }}
