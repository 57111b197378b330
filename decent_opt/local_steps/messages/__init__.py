"""The messages of a round: their format, their exchange with the neighbors, and their statistics."""
