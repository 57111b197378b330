"""Framework integrations, with one module per framework. A framework is imported only along with its module."""
