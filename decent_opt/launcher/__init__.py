"""`decent-opt run`: start a command (`start.py`), and patch the frameworks in each of its processes (`install.py`)."""
