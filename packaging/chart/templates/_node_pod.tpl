{{- /* The spec of a node's pod. */}}
{{- define "fleetline.nodePod" -}}
{{- $spec := include "fleetline.nodePodDefaults" . | fromYaml -}}
{{- include "fleetline.merge" (list $spec (.Values.podSpec | default dict)) -}}
{{- if .Values.requireSpread -}}
{{- /*
A spread constraint only balances the pods over the machines that exist, even if there is just one. Anti-affinity keeps them apart.
The rule is added after podSpec, so that the user's own rules don't replace it.
*/ -}}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "fleetline.chosen" . | fromYaml)) -}}
{{- $rules := append (dig "affinity" "podAntiAffinity" $required list $spec) $rule -}}
{{- include "fleetline.merge" (list $spec (dict "affinity" (dict "podAntiAffinity" (dict $required $rules)))) -}}
{{- end -}}
{{- toYaml $spec }}
{{- end }}

{{- define "fleetline.nodePodDefaults" -}}
{{- $hub := .Values.hub | default dict -}}
{{- $hasHubFile := or $hub.file $hub.configMap -}}
{{- $preStop := int (dig "preStopSeconds" 5 .Values.AsMap) -}}
{{ include "fleetline.pod" . }}
# The wait before the stop, stop_spread, and half a minute to flush the state.
terminationGracePeriodSeconds: {{ add $preStop 45 }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: {{ .Values.spreadOver }}
    whenUnsatisfiable: {{ if .Values.requireSpread }}DoNotSchedule{{ else }}ScheduleAnyway{{ end }}
    labelSelector:
      matchLabels: {{- include "fleetline.chosen" . | nindent 8 }}
containers:
  - name: fleetline
    {{- include "fleetline.container" (list . .Values.environmentFrom) | nindent 4 }}
    env:
      - name: POD
        valueFrom: { fieldRef: { fieldPath: metadata.name } }
      # A removed node idles in its pod. In a later pod it joins as a new node.
      - name: FLEETLINE_INSTANCE_ID
        valueFrom: { fieldRef: { fieldPath: metadata.uid } }
      {{- include "fleetline.nodeEnv" . | nindent 6 }}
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
      {{- include "fleetline.nodeMounts" . | nindent 6 }}
      {{- if $hasHubFile }}
      - { name: hub, mountPath: /etc/fleetline/hub, readOnly: true }
      {{- end }}
      {{- range $path, $_ := $hub.mounts }}
      - { name: {{ include "fleetline.hubEntry" $path }}, mountPath: {{ print "/etc/fleetline/hub/" $path | quote }}, readOnly: true }
      {{- end }}
volumes:
  {{- include "fleetline.nodeVolumes" . | nindent 2 }}
  {{- if $hasHubFile }}
  {{- include "fleetline.hubVolumes" . | nindent 2 }}
  {{- end }}
{{- end }}
