# One member on a control plane machine, run by its kubelet before Kubernetes is up. Copy this file
# to /etc/kubernetes/manifests/, and put the machine's name after --name. /etc/dqlite-py must hold
# the token and the certificates from docs/tls.md. Point kube-apiserver at all three
# members as described in docs/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: dqlite-py
  namespace: kube-system
  labels: {component: dqlite-py, tier: control-plane}
spec:
  hostNetwork: true
  # No API server resolves the class for a static pod, so the kubelet needs the number too.
  priority: 2000001000
  priorityClassName: system-node-critical
  enableServiceLinks: false
  securityContext:
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: dqlite-py
      image: dqlite-py:latest # the image that you pushed, or loaded on this machine
      imagePullPolicy: IfNotPresent
      args:
        - server
        - --name=n1
        - --data-dir=/data/member
        - --token-file=/etc/dqlite-py/token
        - --initial-cluster=n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n3=https://10.0.0.3:2380
        - --listen-client-urls=https://0.0.0.0:2379
        - --watch-progress-notify-interval=5s
        - --cert-file=/etc/dqlite-py/server.crt
        - --key-file=/etc/dqlite-py/server.key
        - --trusted-ca-file=/etc/dqlite-py/ca.crt
        - --client-cert-auth
        - --peer-cert-file=/etc/dqlite-py/peer.crt
        - --peer-key-file=/etc/dqlite-py/peer.key
        - --peer-trusted-ca-file=/etc/dqlite-py/ca.crt
        - --peer-client-cert-auth
      # Metrics and probes are served on port 2381, to this machine only.
      readinessProbe:
        httpGet: {host: 127.0.0.1, path: /readyz, port: 2381}
        periodSeconds: 5
        timeoutSeconds: 5
      livenessProbe:
        httpGet: {host: 127.0.0.1, path: /livez, port: 2381}
        periodSeconds: 10
        timeoutSeconds: 10
        failureThreshold: 6
      startupProbe: # allows an hour for the other members to start
        httpGet: {host: 127.0.0.1, path: /livez, port: 2381}
        periodSeconds: 5
        failureThreshold: 720
      resources:
        requests: {cpu: 100m, memory: 256Mi}
      securityContext:
        runAsUser: 0 # root owns the files on the host
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: settings, mountPath: /etc/dqlite-py, readOnly: true}
        - {name: scratch, mountPath: /tmp}
  volumes:
    - name: data
      hostPath: {path: /var/lib/dqlite-py, type: DirectoryOrCreate}
    - name: settings
      hostPath: {path: /etc/dqlite-py, type: Directory}
    - name: scratch
      emptyDir: {}
