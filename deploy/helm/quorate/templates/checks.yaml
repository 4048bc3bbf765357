{{- /* Renders nothing, or fails. */}}
{{- include "quorate.checkNumbers" . }}
{{- include "quorate.checkSwitches" . }}
{{- include "quorate.checkActiveActive" . }}
{{- include "quorate.checkStandby" . }}
{{- include "quorate.checkPods" . }}
{{- include "quorate.checkParameters" . }}
{{- include "quorate.checkRollout" . }}
