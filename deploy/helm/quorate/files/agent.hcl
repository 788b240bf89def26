# Leaving would remove the machine's services and end its sessions whenever the pod is replaced.
leave_on_terminate = false
log_json           = true

# This denies requests even before the agent has reached a server.
acl {
  enabled        = true
  default_policy = "deny"
}

tls {
  internal_rpc {
    ca_file                = "/etc/quorate/agent/ca.pem"
    cert_file              = "/etc/quorate/agent/client-agent.pem"
    key_file               = "/etc/quorate/agent/client-agent.key"
    verify_outgoing        = true
    verify_server_hostname = true
  }
}
