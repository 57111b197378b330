"""The experiments of the two papers, with their tables and plots, for `decent-opt reproduce`."""
