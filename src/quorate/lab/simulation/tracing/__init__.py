"""Records the events of a simulated run, and renders them as space-time diagrams.

Read `trace.py` first. `diagram.py` computes the layout, which `diagram_text.py` and `diagram_svg.py` render.
`diagram_html.py` embeds the SVG in a failure report.
"""
