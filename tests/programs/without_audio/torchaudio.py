"""An empty stand-in. LLaMA-Factory imports torchaudio even when it trains on text."""
