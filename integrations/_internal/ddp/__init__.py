"""DDP: the buckets of its gradients, and the ways to exchange blocks of them."""
