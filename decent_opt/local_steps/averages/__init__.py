"""The average of the workers' replicas, exact or compressed, for evaluations and saves."""
