"""Records the events of a simulated run, and renders them as space-time diagrams.

Read `trace.py` first. `diagram.py` computes the layout, which `diagram_text.py` and `diagram_svg.py` render.
`recording.py` turns events into frames for the player, and `diagram_html.py` puts the player and the SVG in one page.
"""
