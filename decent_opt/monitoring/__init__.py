"""Per-round records of bytes, times and consensus distance, and the sinks that export them."""

from decent_opt.monitoring.log import LogSummary
from decent_opt.monitoring.prometheus import Prometheus
from decent_opt.monitoring.records import Monitor, Totals
from decent_opt.monitoring.round_record import RoundRecord
from decent_opt.monitoring.sinks import JsonLines
from decent_opt.monitoring.tensorboard import TensorBoard

__all__ = ["JsonLines", "LogSummary", "Monitor", "Prometheus", "RoundRecord", "TensorBoard", "Totals"]
