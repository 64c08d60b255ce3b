{{- if and (not .Values.keySecret) (include "fleetline.isKeyMissing" .) -}}
{{- $secret := include "fleetline.keySecret" . -}}
{{- if or (.Values.restore).enabled (include "fleetline.installedClaims" . | fromJsonArray) -}}
{{- fail (printf "the secret %s is missing, and a new cluster key would not match the existing volumes or the backup: create that secret with the hub's cluster.key, or set keySecret" $secret) -}}
{{- end -}}
{{- /* The common name becomes the cluster's id. A node accepts a CA without an organization only with this prefix. */ -}}
{{- $ca := genCAWithKey (print "fleetline-" (randBytes 16 | sha256sum | trunc 16)) 3653 (genPrivateKey "ecdsa") -}}
{{- /* Helm writes a P-256 key as SEC 1, which always has 121 bytes. Nodes read PKCS #8: a fixed header and those bytes. */ -}}
{{- $sec1 := regexReplaceAll "-----[A-Z ]+-----|\\s" $ca.Key "" | b64dec -}}
{{- if ne (len $sec1) 121 }}{{ fail "this version of Helm generates keys in an unknown format: set keySecret" }}{{ end -}}
{{- $pkcs8 := print (b64dec "MIGTAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBHk=") $sec1 | b64enc | wrapWith 64 "\n" -}}
# A hook is not part of the release, so no upgrade, rollback or uninstall changes the key.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    # The default policy would replace an existing secret.
    helm.sh/hook-delete-policy: hook-failed
data:
  cluster.key: {{ printf "%s-----BEGIN PRIVATE KEY-----\n%s\n-----END PRIVATE KEY-----\n" $ca.Cert $pkcs8 | b64enc }}
{{- end }}
