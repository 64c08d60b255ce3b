{{- /* A Kubernetes quantity such as 500m or 1Gi, as a number. 0 if it has another form. */}}
{{- define "fleetline.quantity" -}}
{{- $units := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 -}}
{{- $text := include "fleetline.text" . -}}
{{- $number := regexFind "^[0-9.]+" $text -}}
{{- mulf $number (get $units (trimPrefix $number $text)) }}
{{- end }}

{{- /* Helm merges the default requests with the user's limits, and Kubernetes refuses a request above its limit. */}}
{{- define "fleetline.resources" -}}
{{- $resources := . | default dict | deepCopy -}}
{{- range $name, $request := $resources.requests -}}
{{- $limit := get ($resources.limits | default dict) $name -}}
{{- $most := include "fleetline.quantity" $limit | float64 -}}
{{- if and $most (gt (include "fleetline.quantity" $request | float64) $most) }}{{ $_ := set $resources.requests $name $limit }}{{ end -}}
{{- end -}}
{{- toJson $resources }}
{{- end }}
