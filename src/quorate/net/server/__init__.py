"""Building blocks shared by all listeners: accepting, input scheduling and output limits."""
