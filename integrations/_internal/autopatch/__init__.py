"""Scripts that nobody changes, run by `decent_opt.run`: what of their frameworks is replaced while they run."""
