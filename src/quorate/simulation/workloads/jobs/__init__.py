"""The workload for background jobs: production workers run `functions`, and `checker` explains each change of a job."""
