"""Ollama's API, as used by Home Assistant and Ollama's client libraries."""

from reference_nodes.http.ollama._pull import PullEndpoint as PullEndpoint
from reference_nodes.http.ollama.api import Ollama as Ollama
from reference_nodes.http.ollama.api import OllamaEndpoint as OllamaEndpoint
from reference_nodes.http.ollama.api import OllamaPrompt as OllamaPrompt
from reference_nodes.http.ollama.models import model_routes as model_routes
