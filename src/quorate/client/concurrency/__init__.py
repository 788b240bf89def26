"""Task, cancellation and thread helpers behind the asynchronous and blocking clients."""
