"""The work that Consul's agents do: node liveness (`liveness`) and running health checks (`check_runner`)."""
