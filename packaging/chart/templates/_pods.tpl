{{- /*
The parts that the pods of nodes and jobs share.

`helm upgrade --reuse-values` ignores this chart's values.yaml. So every template must work when a value that an earlier chart
lacked is missing, and must then use the same default as values.yaml.
*/}}

{{- define "fleetline.podSecurity" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
fsGroupChangePolicy: OnRootMismatch
seccompProfile: { type: RuntimeDefault }
# Port 443 without being root.
sysctls: [{ name: net.ipv4.ip_unprivileged_port_start, value: "0" }]
{{- end }}

{{- define "fleetline.pod" -}}
# The variables of a service named fleetline would look like node options.
enableServiceLinks: false
# No node or job calls the Kubernetes API. The workload identities of clouds add their own tokens.
automountServiceAccountToken: false
securityContext: {{ mergeOverwrite (include "fleetline.podSecurity" . | fromYaml) (.Values.podSecurityContext | default dict) | toJson }}
{{- range $field := list "nodeSelector" "tolerations" "imagePullSecrets" "serviceAccountName" }}
{{- with index $.Values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- /*
(list ROOT VOLUMES): the spec of a job's pod, except for its containers. Jobs don't get the parts of podSpec that are meant for
nodes: a sidecar would keep a job from ending, and the rules that keep nodes apart could leave no machine for a job.
*/}}
{{- define "fleetline.jobPod" -}}
{{- $root := first . -}}
{{- $spec := print (include "fleetline.pod" $root) "\nrestartPolicy: Never\nvolumes:" (last . | nindent 2) | fromYaml -}}
{{- $patch := omit ($root.Values.podSpec | default dict) "containers" "initContainers" "restartPolicy" "topologySpreadConstraints" -}}
{{- with $patch.affinity }}{{ $_ := set $patch "affinity" (omit . "podAntiAffinity") }}{{ end -}}
{{- include "fleetline.merge" (list $spec $patch) -}}
{{- toYaml $spec }}
{{- end }}

{{- define "fleetline.jobPodMetadata" -}}
labels: {{- merge (include "fleetline.jobLabels" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 2 }}
{{- with .Values.podAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* (list ROOT SECRETS...): each SECRETS is a list of secrets for the environment. */}}
{{- define "fleetline.container" -}}
{{- $root := first . -}}
image: "{{ $root.Values.image.repository }}:{{ include "fleetline.text" ($root.Values.image.tag | default $root.Chart.AppVersion) }}"
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- with rest . | compact }}
envFrom:
  {{- range . }}{{ range . }}
  - secretRef: { name: {{ quote . }} }
  {{- end }}{{ end }}
{{- end }}
{{- end }}

{{- /* A value as a node reads it. Helm's own formatting gives 1e+06 for a million, and [a b] for a list. */}}
{{- define "fleetline.text" -}}
{{- if kindIs "slice" . }}{{ join "," . }}{{ else if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end }}
{{- end }}

{{- /* (list ROOT OPTIONS) */}}
{{- define "fleetline.env" -}}
{{- $root := first . -}}
{{- $options := merge (last .) (dict "seeds" (include "fleetline.seeds" $root) "cluster_key" "/run/secrets/fleetline/cluster.key") -}}
{{- $env := $root.Values.extraEnv | default list -}}
{{- range $option, $value := $options -}}
{{- $env = append $env (dict "name" (print "FLEETLINE_" (upper $option)) "value" (include "fleetline.text" $value)) -}}
{{- end -}}
{{- if ($root.Values.tls).trustedConfigMap -}}
{{- $env = append $env (dict "name" "SSL_CERT_FILE" "value" "/etc/ssl/certs/ca-certificates.crt") -}}
{{- $env = append $env (dict "name" "SSL_CERT_DIR" "value" "/etc/fleetline/trusted") -}}
{{- end -}}
{{- $seen := dict -}}
{{- range $env -}}
{{- if hasKey $seen .name }}{{ fail (printf "extraEnv has %s, which is already set: use `options` for node options" .name) }}{{ end -}}
{{- $_ := set $seen .name true -}}
{{- end -}}
{{- toYaml $env }}
{{- end }}

{{- define "fleetline.mounts" -}}
- { name: key, mountPath: /run/secrets/fleetline, readOnly: true }
- { name: tmp, mountPath: /tmp }
{{- if (.Values.tls).trustedConfigMap }}
- { name: trusted, mountPath: /etc/fleetline/trusted, readOnly: true }
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "fleetline.volumes" -}}
{{ include "fleetline.secretVolume" (list "key" (include "fleetline.keySecret" .)) }}
- { name: tmp, emptyDir: {} }
{{- with (.Values.tls).trustedConfigMap }}
- { name: trusted, configMap: { name: {{ quote . }} } }
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- /* (list VOLUME SECRET). A node refuses a key that all users can read. */}}
{{- define "fleetline.secretVolume" -}}
- { name: {{ first . }}, secret: { secretName: {{ last . | quote }}, defaultMode: 0440 } }
{{- end }}
