"""Programs that use `quorate.AsyncClient` on simulated nodes, and a referee who knows the truth.

`workload` has the whole, `player` one program's life, `referee` what must never happen.  What programs do is in a
module for each recipe.  Nothing here knows of faults.
"""
