"""POHMELFS for fsspec: pandas, dask and pyarrow read and write ``pohmelfs://`` paths without a mount."""

from ._filesystem import PohmelFileSystem

__all__ = ["PohmelFileSystem"]
