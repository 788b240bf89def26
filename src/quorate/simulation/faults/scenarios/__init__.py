"""Scripted sequences of faults that random schedules rarely produce."""
