{{- define "fleetline.name" -}}
{{- if contains "fleetline" .Release.Name }}{{ .Release.Name | trunc 50 | trimSuffix "-" }}{{ else }}{{ printf "%s-fleetline" .Release.Name | trunc 50 | trimSuffix "-" }}{{ end }}
{{- end }}

{{- define "fleetline.chosen" -}}
app.kubernetes.io/name: fleetline
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "fleetline.labels" -}}
{{ include "fleetline.chosen" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- /* Jobs have another name than the nodes, so that the services and the disruption budget don't select their pods. */}}
{{- define "fleetline.jobLabels" -}}
app.kubernetes.io/name: fleetline-job
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- /* (list ROOT SUFFIX): the name of a job. A CronJob's name can have 52 characters. */}}
{{- define "fleetline.jobName" -}}
{{- $name := include "fleetline.name" (first .) -}}
{{- if gt (len $name) 44 }}{{ trunc 37 $name }}-{{ sha256sum $name | trunc 6 }}{{ else }}{{ $name }}{{ end }}-{{ last . }}
{{- end }}

{{- /* (list ROOT COUNT): the host names of the first pods, separated by commas. */}}
{{- define "fleetline.hosts" -}}
{{- $root := first . -}}
{{- $name := include "fleetline.name" $root -}}
{{- $hosts := list -}}
{{- range until (int (last .)) -}}
{{- $hosts = append $hosts (printf "%s-%d.%s-nodes.%s.svc" $name . $name $root.Release.Namespace) -}}
{{- end -}}
{{- join "," $hosts -}}
{{- end }}

{{- /* The first three nodes, through which later nodes and jobs find the cluster. */}}
{{- define "fleetline.seeds" -}}
{{- include "fleetline.hosts" (list . (min 3 (include "fleetline.size" .))) -}}
{{- end }}
