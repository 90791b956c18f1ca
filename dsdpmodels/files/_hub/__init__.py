"""The Hugging Face hub: requests, listings, downloads and the local cache."""
