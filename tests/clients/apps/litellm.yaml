model_list:
  - model_name: mock
    litellm_params: { model: openai/gpt-4o, api_key: none, mock_response: Hello there }
  - model_name: slow
    litellm_params: { model: openai/gpt-4o, api_key: none, mock_response: Hello there, mock_delay: 4 }
  - model_name: broken
    litellm_params: { model: openai/gpt-4o, api_key: none, mock_response: litellm.InternalServerError }
  - model_name: gpt
    litellm_params: { model: openai/gpt-4o, api_key: none, api_base: os.environ/OPENAI_API_BASE }
  - model_name: claude
    litellm_params: { model: anthropic/claude-sonnet-4-5, api_key: none, api_base: os.environ/ANTHROPIC_API_BASE }
  - model_name: gemini
    litellm_params: { model: gemini/gemini-2.5-flash, api_key: none, api_base: os.environ/GEMINI_API_BASE }
  - model_name: embed
    litellm_params: { model: openai/text-embedding-3-small, api_key: none, api_base: os.environ/OPENAI_API_BASE }
  - model_name: image
    litellm_params: { model: openai/gpt-image-1, api_key: none, api_base: os.environ/OPENAI_API_BASE }
  - model_name: moderate
    litellm_params: { model: openai/omni-moderation-latest, api_key: none, api_base: os.environ/OPENAI_API_BASE }
files_settings:
  - { custom_llm_provider: openai, api_key: none, api_base: os.environ/OPENAI_API_BASE }
litellm_settings:
  callbacks: [litellm_hook.hook, litellm_hook.meter, litellm_hook.busy]
router_settings:
  fallbacks: [{ busy: [gpt] }]
  num_retries: 0
  disable_cooldowns: true
general_settings:
  master_key: sk-only-for-this-test-0123456789
