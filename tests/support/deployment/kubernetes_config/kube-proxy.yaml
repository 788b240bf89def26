apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: /run/kubernetes/kubeconfig}
mode: iptables
clusterCIDR: 10.244.0.0/16
# The size of the connection table is a setting of the host.
conntrack: {maxPerCore: 0}
oomScoreAdj: 0
