"""The files that `quorate certs cluster` prepares for hosts with systemd. Start with `directories`."""
