"""One worker's side of training: the schedule of steps and rounds, exact averages, clipping and peer loss."""
