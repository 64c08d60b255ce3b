{{- /*
(list TARGET PATCH): merges the map PATCH into the map TARGET, in place, much as `kubectl patch` does. Maps are merged, null removes
a field, and other values replace it. Helm's own merge functions can neither remove a field nor merge the entries of a list.
*/}}
{{- define "fleetline.merge" -}}
{{- $target := first . -}}
{{- range $field, $value := last . -}}
{{- $old := get $target $field -}}
{{- if kindIs "invalid" $value -}}
{{- $_ := unset $target $field -}}
{{- else if kindIs "map" $value -}}
{{- if not (kindIs "map" $old) }}{{ $_ := set $target $field dict }}{{ end -}}
{{- include "fleetline.merge" (list (get $target $field) $value) -}}
{{- else if and $old (kindIs "slice" $value) (has $field (list "containers" "env" "ports" "volumeMounts" "volumes")) -}}
{{- range $value }}{{ include "fleetline.mergeEntry" (list $target $field .) }}{{ end -}}
{{- else -}}
{{- $_ := set $target $field (deepCopy $value) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{- /* (list TARGET FIELD ENTRY): merges ENTRY into the matching entry of the list in TARGET's FIELD, or else appends it. */}}
{{- define "fleetline.mergeEntry" -}}
{{- $target := first . -}}
{{- $field := index . 1 -}}
{{- $entry := last . -}}
{{- /* A volume can be mounted twice, so its name doesn't identify a mount. */ -}}
{{- $key := eq $field "volumeMounts" | ternary "mountPath" "name" -}}
{{- if not (get $entry $key) }}{{ fail (printf "each entry of `%s` in podSpec or serviceSpec needs a %s" $field $key) }}{{ end -}}
{{- $match := dict -}}
{{- range get $target $field }}{{ if eq (get . $key) (get $entry $key) }}{{ $match = . }}{{ end }}{{ end -}}
{{- if not $match }}{{ $_ := set $target $field (append (get $target $field) $match) }}{{ end -}}
{{- include "fleetline.merge" (list $match $entry) -}}
{{- end }}
