"""The cost models behind `decent-opt plan`. Start at `plan.py`."""
