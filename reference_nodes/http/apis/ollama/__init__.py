"""Ollama's API, as used by Home Assistant and Ollama's client libraries.

May import ``http.apis`` and what that imports.
"""

from reference_nodes.http.apis.ollama.api import Ollama as Ollama
from reference_nodes.http.apis.ollama.api import OllamaEndpoint as OllamaEndpoint
from reference_nodes.http.apis.ollama.api import OllamaPrompt as OllamaPrompt
from reference_nodes.http.apis.ollama.models import model_routes as model_routes
from reference_nodes.http.apis.ollama.pull import PullEndpoint as PullEndpoint
