"""An English text of about 500 kB that needs no download."""

from pydoc_data.topics import topics

TEXT = "\n".join(dict.fromkeys(topics.values()))
"""The pages that Python's `help()` shows, from the installed Python. They differ a little between its versions."""
