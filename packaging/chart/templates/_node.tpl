{{- /* The options and volumes of a node. The jobs that restore or recover its data directory need them too. */}}

{{- /* The user's options as texts, in a JSON object. */}}
{{- define "fleetline.givenOptions" -}}
{{- $given := dict -}}
{{- range $option, $value := .Values.options -}}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $given (lower $option | replace "-" "_") (include "fleetline.text" $value) }}{{ end -}}
{{- end -}}
{{- toJson $given }}
{{- end }}

{{- /* (list ROOT OPTION DEFAULT): the port of a listen option. */}}
{{- define "fleetline.port" -}}
{{- get (include "fleetline.givenOptions" (first .) | fromJson) (index . 1) | regexFind "[0-9]+$" | default (last .) }}
{{- end }}

{{- /* The variable POD must come first. */}}
{{- define "fleetline.nodeEnv" -}}
{{- $name := include "fleetline.name" . -}}
{{- $service := printf "%s.%s.svc" $name .Release.Namespace -}}
{{- $hubName := .Values.hubName | default $service -}}
{{- $ports := .Values.service.ports -}}
{{- $given := include "fleetline.givenOptions" . | fromJson -}}
{{- $options := dict "advertise" (printf "$(POD).%s-nodes.%s.svc" $name .Release.Namespace) "hub_name" $hubName -}}
{{- $_ := set $given "host_names" (list $name (print $name "." .Release.Namespace) $service (print $service ".cluster.local") $given.host_names | compact) -}}
{{- /* Probes and metrics scrapers connect from outside the pod. */ -}}
{{- $_ = merge $options (dict "ops_listen" "0.0.0.0:4480" "ops_exposed" true) -}}
{{- $public := list -}}
{{- range $protocol, $default := dict "mqtt" 8883 "https" 443 "amqp" 5671 "kafka" 9093 -}}
{{- $inner := include "fleetline.port" (list $ (print $protocol "_listen") $default) | int -}}
{{- $outer := index $ports $protocol | default $inner | int -}}
{{- if ne $outer $inner }}{{ $public = append $public (printf "%s=%d" $protocol $outer) }}{{ end -}}
{{- end -}}
{{- with $public }}{{ $_ = set $options "public_ports" . }}{{ end -}}
{{- /* Kafka clients outside Kubernetes can't reach the pods, so they must see the service as the only broker. */ -}}
{{- if and $ports.kafka (not (hasKey $given "kafka_single_address")) (not (hasKey $given "kafka_advertise")) -}}
{{- $_ = merge $options (dict "kafka_single_address" true "kafka_advertise" (print $hubName ":" $ports.kafka)) -}}
{{- end -}}
{{- if (.Values.tls).secret -}}
{{- $_ = merge $options (dict "front_certificate" "/run/secrets/tls/tls.crt" "front_key" "/run/secrets/tls/tls.key") -}}
{{- end -}}
{{- if (.Values.dataKey).secret -}}
{{- $_ = merge $options (dict "data_key" "file:/run/secrets/data-key/data.key" "client_folder" "/run/fleetline/client") -}}
{{- end -}}
{{- if (.Values.dataKey).previousSecret -}}
{{- $_ = set $options "data_key_before" "file:/run/secrets/previous-data-key/data.key" -}}
{{- end -}}
{{- range $option, $value := $given }}{{ $_ = set $options $option $value }}{{ end -}}
{{- include "fleetline.env" (list . $options) }}
{{- end }}

{{- /* The optional secrets by their volumes' names, as JSON. */}}
{{- define "fleetline.nodeSecrets" -}}
{{- dict "tls" (.Values.tls).secret "data-key" (.Values.dataKey).secret "previous-data-key" (.Values.dataKey).previousSecret | toJson }}
{{- end }}

{{- define "fleetline.nodeMounts" -}}
- { name: data, mountPath: /var/lib/fleetline }
{{ include "fleetline.mounts" . }}
{{- range $volume, $secret := include "fleetline.nodeSecrets" . | fromJson }}{{ if $secret }}
- { name: {{ $volume }}, mountPath: /run/secrets/{{ $volume }}, readOnly: true }
{{- end }}{{ end }}
{{- if (.Values.dataKey).secret }}
- { name: memory, mountPath: /run/fleetline }
{{- end }}
{{- end }}

{{- /* All volumes except `data`. */}}
{{- define "fleetline.nodeVolumes" -}}
{{ include "fleetline.volumes" . }}
{{- range $volume, $secret := include "fleetline.nodeSecrets" . | fromJson }}{{ if $secret }}
{{ include "fleetline.secretVolume" (list $volume $secret) }}
{{- end }}{{ end }}
{{- if (.Values.dataKey).secret }}
- { name: memory, emptyDir: { medium: Memory, sizeLimit: 8Mi } }
{{- end }}
{{- end }}

{{- define "fleetline.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
resources: { requests: { storage: {{ .Values.storage.size }} } }
{{- end }}
