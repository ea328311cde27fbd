{{- /*
Counts the dependencies on this chart that compete for the default name, and renders no object. All charts
of a release share .Release, and Helm renders a subdirectory before the templates above it.
*/ -}}
{{- if eq (.Values.nameOverride | default "dqlite-py") "dqlite-py" -}}
{{- $_ := set .Release "dqlitePyCount" (add1 (.Release.dqlitePyCount | default 0)) -}}
{{- end -}}
