"""What the recipes share: data loading, models, flags and reports. Recipes import it through `api.py`."""
