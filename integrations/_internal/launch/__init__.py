"""`decent-opt run`: start a command so that every Python process in it applies the patches of `autopatch`."""
