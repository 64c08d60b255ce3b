{{- $scaleDown := .Values.scaleDown | default dict -}}
{{- $mode := $scaleDown.hook | default "auto" -}}
{{- $nodes := int (include "fleetline.size" .) -}}
{{- $installed := int (include "fleetline.installedNodes" .) -}}
{{- $isOnline := include "fleetline.isOnline" . -}}
{{- /* A restore or a recovery leaves a cluster of at most `nodes` nodes, which can grow to any size. */ -}}
{{- if and (ne $mode "never") $nodes (not (.Values.restore).enabled) (not (.Values.recover).enabled) -}}
{{- $shrinks := lt $nodes $installed -}}
{{- if and $shrinks (or .Values.stopped (eq (include "fleetline.installedReplicas" .) "0")) -}}
{{- fail (printf "the cluster has %d nodes, and only a running cluster can be scaled down: run it with nodes=%d first" $installed $installed) -}}
{{- end -}}
{{- $events := list -}}
{{- if or $shrinks (and (eq $mode "always") (not (include "fleetline.isStopped" .))) }}{{ $events = append $events "pre-upgrade" }}{{ end -}}
{{- /* A rollback runs the hooks of the revision that it returns to, even a stopped revision, and the cluster may have grown since. */ -}}
{{- if $isOnline }}{{ $events = append $events "pre-rollback" }}{{ end -}}
{{- if $events -}}
# Drains and removes the nodes whose pods are about to be deleted. If it fails, Helm leaves the StatefulSet as it is.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "fleetline.jobName" (list . "scale-down") }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.jobLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ join "," $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata: {{- include "fleetline.jobPodMetadata" . | nindent 6 }}
    spec:
      {{- include "fleetline.jobPod" (list . (include "fleetline.volumes" .)) | nindent 6 }}
      initContainers: {{- include "fleetline.contextContainer" . | nindent 8 }}
      containers:
        - name: scale-down
          {{- include "fleetline.adminContainer" (list .) | nindent 10 }}
          args:
            - cluster
            - shrink
            - --keep={{ include "fleetline.hosts" (list . $nodes) }}
            - --wait={{ $scaleDown.timeout | default "1h" }}
            {{- if $scaleDown.fewerReplicas }}
            - --fewer-replicas
            {{- end }}
{{- end }}
{{- end }}
