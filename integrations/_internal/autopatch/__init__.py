"""Framework patches that let `decent_opt.run` run unmodified training scripts."""
