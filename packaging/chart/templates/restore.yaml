{{- /* A restore or a recovery: one job for each volume that it fills, while all nodes are stopped. No template deletes a volume. */ -}}
{{- $name := include "fleetline.name" . -}}
{{- $restores := not (empty (.Values.restore).enabled) -}}
{{- $recovers := (.Values.recover).enabled -}}
{{- $isRunning := ne (include "fleetline.installedReplicas" .) "0" -}}
{{- if or $restores $recovers -}}
{{- if and $restores $recovers }}{{ fail "set either restore.enabled or recover.enabled, not both" }}{{ end -}}
{{- $task := ternary "restore" "recover" $restores -}}
{{- $parts := ternary (int (.Values.restore).parts | default 1) 1 $restores -}}
{{- $numbers := ternary (until $parts) (list (int (.Values.recover).pod)) $restores -}}
{{- $claims := include "fleetline.installedClaims" . | fromJsonArray -}}
{{- if and $recovers (gt (max .Values.nodes (include "fleetline.installedNodes" .)) 3) -}}
{{- fail "with more than three nodes, one volume may lack partitions, and the recovery job would leave them empty: keep all surviving volumes and follow docs/operate/backup.md#failures-and-recovery, or restore a backup" -}}
{{- end -}}
{{- if ge (last $numbers) (int .Values.nodes) }}{{ fail (printf "%s needs pod %d: raise nodes" $task (last $numbers)) }}{{ end -}}
{{- if $isRunning }}{{ fail (printf "%s needs stopped nodes: first upgrade with stopped=true" $task) }}{{ end -}}
{{- $others := $claims -}}
{{- range $numbers -}}
{{- $claim := printf "data-%s-%d" $name . -}}
{{- if and $recovers (include "fleetline.isOnline" $) (not (has $claim $claims)) -}}
{{- fail (printf "the claim %s doesn't exist: set recover.pod to the pod whose volume survived" $claim) -}}
{{- end -}}
{{- $others = without $others $claim -}}
{{- end -}}
{{- with $others -}}
{{- fail (printf "%s needs the other nodes to start empty, or they would continue as the old cluster: these claims still exist: %s" $task (join " " .)) -}}
{{- end -}}
{{- range $number := $numbers -}}
{{- with $ -}}
{{- $pod := printf "%s-%d" $name $number -}}
{{- $claim := print "data-" $pod -}}
{{- $suffix := list .Chart.Version .Values | toJson | sha256sum | trunc 8 -}}
{{- $args := concat (list "recover" "--yes") ((.Values.recover).extraArgs | default list) -}}
{{- $mounts := include "fleetline.nodeMounts" . -}}
{{- $volumes := printf "- { name: data, persistentVolumeClaim: { claimName: %s } }\n%s" $claim (include "fleetline.nodeVolumes" .) -}}
{{- if $restores -}}
{{- $args = concat (list "restore") (include "fleetline.backupArgs" . | fromJsonArray) (.Values.restore.extraArgs | default list) -}}
{{- $mounts = print $mounts (include "fleetline.backupMounts" .) -}}
{{- $volumes = print $volumes (include "fleetline.backupVolumes" .) -}}
{{- end -}}
{{- if gt $parts 1 -}}
{{- $args = append $args (printf "--part=%d/%d" (add1 $number) $parts) -}}
{{- $suffix = printf "%s-%d" (trunc 6 $suffix) (add1 $number) -}}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A job can't be changed, so other values get another job.
  name: {{ include "fleetline.jobName" (list . $task) }}-{{ $suffix }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "fleetline.jobLabels" . | nindent 4 }}
    app.kubernetes.io/component: {{ $task }}
spec:
  {{- if gt $parts 1 }}
  # The other parts wait for this one without a limit, so a pod that was deleted, evicted or killed is replaced.
  # An error of the restore itself fails the job at once.
  backoffLimit: 6
  podFailurePolicy:
    rules:
      - { action: FailJob, onExitCodes: { containerName: restore, operator: NotIn, values: [137, 143] } }
  {{- else }}
  backoffLimit: 0
  {{- end }}
  template:
    metadata: {{- include "fleetline.jobPodMetadata" . | fromYaml | merge (dict "labels" (dict "app.kubernetes.io/component" $task)) | toYaml | nindent 6 }}
    spec:
      {{- include "fleetline.jobPod" (list . $volumes) | nindent 6 }}
      {{- if gt $parts 1 }}
      # A new volume may be tied to the machine of its job, so the jobs are spread like the nodes.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: {{ .Values.spreadOver }}
          whenUnsatisfiable: {{ if .Values.requireSpread }}DoNotSchedule{{ else }}ScheduleAnyway{{ end }}
          labelSelector:
            matchLabels:
              {{- include "fleetline.jobLabels" . | nindent 14 }}
              app.kubernetes.io/component: {{ $task }}
      {{- end }}
      containers:
        - name: {{ $task }}
          {{- include "fleetline.container" (list . .Values.environmentFrom (.Values.backup).environmentFrom) | nindent 10 }}
          args: {{ toJson $args }}
          env:
            - { name: POD, value: {{ $pod }} }
            {{- include "fleetline.nodeEnv" . | nindent 12 }}
          resources: {{ include "fleetline.resources" .Values.resources }}
          volumeMounts: {{- $mounts | nindent 12 }}
{{- if and $restores (not (has $claim $claims)) }}
---
# The StatefulSet uses this claim later, so it must stay when the restore is disabled.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.chosen" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
spec: {{- include "fleetline.claim" . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- else if and .Release.IsUpgrade (not $isRunning) (not (include "fleetline.isStopped" .)) -}}
{{- /* After a failed restore, the nodes would create a new, empty hub and look healthy. */ -}}
{{- $prefix := include "fleetline.jobName" (list . "restore-") -}}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items -}}
{{- if and (hasPrefix $prefix .metadata.name) (not (.status).succeeded) -}}
{{- fail (printf "the job %s has not succeeded: read its log, and delete the job if you want to start the nodes anyway" .metadata.name) -}}
{{- end -}}
{{- end -}}
{{- end }}
