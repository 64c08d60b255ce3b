{{- $name := include "fleetline.name" . -}}
{{- $hub := .Values.hub | default dict -}}
{{- $hasHubFile := or $hub.file $hub.configMap -}}
{{- $preStop := int (dig "preStopSeconds" 5 .Values.AsMap) -}}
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
    spec:
      {{- include "fleetline.pod" . | nindent 6 }}
      # The wait before the stop, stop_spread, and half a minute to flush the state.
      terminationGracePeriodSeconds: {{ add $preStop 45 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: {{ .Values.spreadOver }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "fleetline.chosen" . | nindent 14 }}
      containers:
        - name: fleetline
          {{- include "fleetline.container" (list . .Values.environmentFrom) | nindent 10 }}
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            # A removed node idles in its pod. In a later pod it joins as a new node.
            - name: FLEETLINE_INSTANCE_ID
              valueFrom: { fieldRef: { fieldPath: metadata.uid } }
            {{- include "fleetline.nodeEnv" . | nindent 12 }}
            {{- if $hasHubFile }}
            - { name: FLEETLINE_APPLY, value: /etc/fleetline/hub/hub.yaml }
            {{- end }}
          ports:
            - { name: mqtt, containerPort: {{ include "fleetline.port" (list . "mqtt_listen" 8883) }} }
            - { name: https, containerPort: {{ include "fleetline.port" (list . "https_listen" 443) }} }
            - { name: amqp, containerPort: {{ include "fleetline.port" (list . "amqp_listen" 5671) }} }
            - { name: kafka, containerPort: {{ include "fleetline.port" (list . "kafka_listen" 9093) }} }
            - { name: clients, containerPort: 4433, protocol: UDP }
            - { name: peers, containerPort: 4434 }
            - { name: ops, containerPort: {{ include "fleetline.port" (list . "ops_listen" 4480) }} }
          # An update continues with the next pod once this node's replicas have caught up.
          readinessProbe:
            httpGet: { path: /readyz, port: ops }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          {{- if and $preStop (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
          lifecycle:
            preStop: { sleep: { seconds: {{ $preStop }} } }
          {{- end }}
          resources: {{ include "fleetline.resources" .Values.resources }}
          volumeMounts:
            {{- include "fleetline.nodeMounts" . | nindent 12 }}
            {{- if $hasHubFile }}
            - { name: hub, mountPath: /etc/fleetline/hub, readOnly: true }
            {{- end }}
            {{- range $path, $_ := $hub.mounts }}
            - { name: {{ include "fleetline.hubEntry" $path }}, mountPath: {{ print "/etc/fleetline/hub/" $path | quote }}, readOnly: true }
            {{- end }}
      volumes:
        {{- include "fleetline.nodeVolumes" . | nindent 8 }}
        {{- if $hasHubFile }}
        {{- include "fleetline.hubVolumes" . | nindent 8 }}
        {{- end }}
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
