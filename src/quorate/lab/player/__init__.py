"""The data that the browser draws: the frames of a run, with their sentences in English and Chinese."""
