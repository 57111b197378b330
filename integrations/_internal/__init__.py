"""Implementation of the integrations, with one folder per framework.

Users import the public modules in `decent_opt.integrations` instead.
"""
