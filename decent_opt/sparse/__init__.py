"""`sparse`: cyclic m/n blocks for the gradients, and public weights, inside the default collectives."""
