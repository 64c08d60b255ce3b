{{- /* The unknown values, separated by commas. The schema allows them in these sections, because released charts accepted them. */}}
{{- define "fleetline.unknownValues" -}}
{{- $resources := list "requests" "limits" "claims" -}}
{{- $known := dict
  "" (list "global" "enabled" "nodes" "requireSpread" "scaleDown" "keySecret" "hubName" "image" "imagePullSecrets" "options"
    "environmentFrom" "hub" "tls" "dataKey" "backup" "stopped" "restore" "recover" "service" "storage" "resources" "jobResources"
    "minReadySeconds" "preStopSeconds" "spreadOver" "podSpec" "serviceSpec" "nodeSelector" "tolerations" "serviceAccountName"
    "podSecurityContext" "podLabels" "podAnnotations" "extraEnv" "extraVolumes" "extraVolumeMounts")
  "image." (list "repository" "tag" "pullPolicy")
  "service." (list "type" "annotations" "ports")
  "service.ports." (list "mqtt" "https" "amqp" "kafka" "mqttQuic" "clients")
  "storage." (list "size" "className")
  "resources." $resources
  "jobResources." $resources -}}
{{- $unknown := list -}}
{{- range $prefix, $keys := $known -}}
{{- $section := $.Values.AsMap -}}
{{- range splitList "." $prefix | compact }}{{ $section = get $section . | default dict }}{{ end -}}
{{- range keys $section }}{{ if not (has . $keys) }}{{ $unknown = append $unknown (print $prefix .) }}{{ end }}{{ end -}}
{{- end -}}
{{- sortAlpha $unknown | join ", " }}
{{- end }}
