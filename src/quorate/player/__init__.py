"""The data that the browser draws: the frames of a run, with their sentences in English and Chinese.

The script in `static/` draws them in the laboratory, in the documentation and in standalone HTML files.
"""
