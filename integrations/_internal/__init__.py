"""What the integrations are made of, a folder for each framework. Users import the modules above this folder."""
