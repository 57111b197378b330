"""Per-round records of bytes, times and consensus distance, and the sinks that export them."""

from decent_opt.monitoring.records import Monitor
from decent_opt.monitoring.round_record import RoundRecord
from decent_opt.monitoring.sinks import JsonLines, LogSummary, Prometheus, TensorBoard

__all__ = ["JsonLines", "LogSummary", "Monitor", "Prometheus", "RoundRecord", "TensorBoard"]
