model_list:
  - model_name: mock
    litellm_params: { model: openai/gpt-4o, api_key: none, mock_response: Hello there }
  - model_name: slow
    litellm_params: { model: openai/gpt-4o, api_key: none, mock_response: Hello there, mock_delay: 4 }
  - model_name: broken
    litellm_params: { model: openai/gpt-4o, api_key: none, mock_response: litellm.InternalServerError }
litellm_settings:
  callbacks: litellm_hook.hook
router_settings:
  num_retries: 0
  disable_cooldowns: true
general_settings:
  master_key: sk-only-for-this-test-0123456789
