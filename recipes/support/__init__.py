"""What the recipes share: data loading, models, flags and reports. Copies of a recipe import it from here."""
